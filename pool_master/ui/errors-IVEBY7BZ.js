import{a as o,b as r,c as m,d as p}from"./chunk-TNS34ERU.js";import"./chunk-P3KKFOON.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
