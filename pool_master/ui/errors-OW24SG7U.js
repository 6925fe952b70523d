import{a as o,b as r,c as m,d as p}from"./chunk-NPI6ZUCE.js";import"./chunk-2ZZO53GR.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
