import{a as o,b as r,c as m,d as p}from"./chunk-RRCV4FJ5.js";import"./chunk-BGPZ3G7Y.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
