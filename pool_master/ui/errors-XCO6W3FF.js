import{a as o,b as r,c as m,d as p}from"./chunk-RFUBNKLJ.js";import"./chunk-JKBXJ77W.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
