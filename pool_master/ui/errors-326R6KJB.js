import{a as o,b as r,c as m,d as p}from"./chunk-5AKTUIB2.js";import"./chunk-WW3SHZSC.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
