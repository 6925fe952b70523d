import{a as o,b as r,c as m,d as p}from"./chunk-674LS2BH.js";import"./chunk-SFZIZ56A.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
