import{a as o,b as r,c as m,d as p}from"./chunk-DJJQBHEP.js";import"./chunk-7HRMBTH6.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
