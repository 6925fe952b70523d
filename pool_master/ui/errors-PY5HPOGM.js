import{a as o,b as r,c as m,d as p}from"./chunk-TWFDG5O5.js";import"./chunk-DMWDPHSQ.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
