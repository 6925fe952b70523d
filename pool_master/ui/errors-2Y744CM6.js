import{a as o,b as r,c as m,d as p}from"./chunk-QGXC2ZRT.js";import"./chunk-LZZBEKDA.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
