import{a as o,b as r,c as m,d as p}from"./chunk-DDAYFKMJ.js";import"./chunk-WRLHEFWR.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
