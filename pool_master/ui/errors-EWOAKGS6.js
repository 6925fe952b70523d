import{a as o,b as r,c as m,d as p}from"./chunk-GUDHZ3PW.js";import"./chunk-HMHBKX7M.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
