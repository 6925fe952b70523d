import{a as o,b as r,c as m,d as p}from"./chunk-7D7RCQZA.js";import"./chunk-M6EGU556.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
