import{a as o,b as r,c as m,d as p}from"./chunk-SUN3FFVZ.js";import"./chunk-REMN44SS.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
