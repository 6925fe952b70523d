import{a as o,b as r,c as m,d as p}from"./chunk-ZNVK3C55.js";import"./chunk-4FGCWAUC.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
