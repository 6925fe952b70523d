import{a as o,b as r,c as m,d as p}from"./chunk-RJWVW6TD.js";import"./chunk-DPV7YJMB.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
