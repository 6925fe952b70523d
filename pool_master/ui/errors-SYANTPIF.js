import{a as o,b as r,c as m,d as p}from"./chunk-PSWQHPDM.js";import"./chunk-B7QGD66N.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
