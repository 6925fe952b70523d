import{a as o,b as r,c as m,d as p}from"./chunk-MXBM5UVI.js";import"./chunk-27IS3YSO.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
