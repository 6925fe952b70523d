import{a as o,b as r,c as m,d as p}from"./chunk-5PQWCXPT.js";import"./chunk-FHUE6KGU.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
