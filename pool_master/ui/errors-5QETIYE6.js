import{a as o,b as r,c as m,d as p}from"./chunk-RUTG6KV6.js";import"./chunk-GHR36JAK.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
