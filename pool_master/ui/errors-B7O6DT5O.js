import{a as o,b as r,c as m,d as p}from"./chunk-ICUPJIDO.js";import"./chunk-4ZYIMAZN.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
