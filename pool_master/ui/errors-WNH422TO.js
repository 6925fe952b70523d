import{a as o,b as r,c as m,d as p}from"./chunk-BW5UMFGS.js";import"./chunk-MLLRBSW5.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
