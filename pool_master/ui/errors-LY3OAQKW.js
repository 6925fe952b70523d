import{a as o,b as r,c as m,d as p}from"./chunk-V7X6K5E2.js";import"./chunk-P5H4N5NW.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
