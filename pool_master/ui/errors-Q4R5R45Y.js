import{a as o,b as r,c as m,d as p}from"./chunk-7CQ4AI7E.js";import"./chunk-Q7RYH56I.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
