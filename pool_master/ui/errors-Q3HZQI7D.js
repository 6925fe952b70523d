import{a as o,b as r,c as m,d as p}from"./chunk-JDYTZ6XZ.js";import"./chunk-ATTQIPA3.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
