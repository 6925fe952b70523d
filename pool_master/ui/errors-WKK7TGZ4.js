import{a as o,b as r,c as m,d as p}from"./chunk-ITTMY37F.js";import"./chunk-EPGOLQD6.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
