import{a as o,b as r,c as m,d as p}from"./chunk-35QUM6LF.js";import"./chunk-GGXAPBUU.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
