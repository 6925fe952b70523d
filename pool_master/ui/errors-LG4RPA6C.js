import{a as o,b as r,c as m,d as p}from"./chunk-KVRDORHL.js";import"./chunk-3QISIRAE.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
