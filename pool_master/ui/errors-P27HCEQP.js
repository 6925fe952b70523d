import{a as o,b as r,c as m,d as p}from"./chunk-RJB4C2P3.js";import"./chunk-V7N6O4WL.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
