import{a as o,b as r,c as m,d as p}from"./chunk-G2BW2NFJ.js";import"./chunk-T7ENDECU.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
