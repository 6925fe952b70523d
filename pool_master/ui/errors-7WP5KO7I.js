import{a as o,b as r,c as m,d as p}from"./chunk-YUVTU7GM.js";import"./chunk-76EIGRA6.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
