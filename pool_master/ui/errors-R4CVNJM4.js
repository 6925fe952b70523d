import{a as o,b as r,c as m,d as p}from"./chunk-NXNXIIGN.js";import"./chunk-YVEOW747.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
