import{a as o,b as r,c as m,d as p}from"./chunk-AKLAC4F3.js";import"./chunk-XMEY7SFW.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
