import{a as o,b as r,c as m,d as p}from"./chunk-LQQDNLR6.js";import"./chunk-LVZOWAY4.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
