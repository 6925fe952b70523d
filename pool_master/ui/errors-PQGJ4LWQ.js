import{a as o,b as r,c as m,d as p}from"./chunk-4DFT27OE.js";import"./chunk-4NJFDEZY.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
