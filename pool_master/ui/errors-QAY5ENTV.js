import{a as o,b as r,c as m,d as p}from"./chunk-AKNINQV2.js";import"./chunk-DXPY25BH.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
