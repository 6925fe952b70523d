import{a as o,b as r,c as m,d as p}from"./chunk-JIRTJ7AX.js";import"./chunk-NI3VLN35.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
