import{a as o,b as r,c as m,d as p}from"./chunk-FTCF4ADL.js";import"./chunk-JWXIJPV7.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
