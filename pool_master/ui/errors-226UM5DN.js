import{a as o,b as r,c as m,d as p}from"./chunk-JJFLOQQO.js";import"./chunk-FONN7AXM.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
