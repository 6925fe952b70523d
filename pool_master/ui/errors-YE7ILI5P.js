import{a as o,b as r,c as m,d as p}from"./chunk-7C63I2MS.js";import"./chunk-X6YNWYWD.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
