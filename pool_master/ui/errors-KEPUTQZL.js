import{a as o,b as r,c as m,d as p}from"./chunk-67DUWRYR.js";import"./chunk-JVTYNUIU.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
