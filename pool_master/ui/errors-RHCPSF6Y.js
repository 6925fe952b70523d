import{a as o,b as r,c as m,d as p}from"./chunk-INBBIRTD.js";import"./chunk-QNKTUX7G.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
