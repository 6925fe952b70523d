import{a as o,b as r,c as m,d as p}from"./chunk-NRCMQKJO.js";import"./chunk-QBPX7NHT.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
