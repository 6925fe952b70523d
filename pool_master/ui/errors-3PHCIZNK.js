import{a as o,b as r,c as m,d as p}from"./chunk-5IJTVNA2.js";import"./chunk-MUD2N7BM.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
