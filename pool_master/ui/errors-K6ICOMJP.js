import{a as o,b as r,c as m,d as p}from"./chunk-FJTQOKLK.js";import"./chunk-LAH5GS4O.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
