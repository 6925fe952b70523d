import{a as o,b as r,c as m,d as p}from"./chunk-D3L3PSCF.js";import"./chunk-USD2JD3E.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
