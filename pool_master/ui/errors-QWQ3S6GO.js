import{a as o,b as r,c as m,d as p}from"./chunk-K2PKKZFY.js";import"./chunk-LJGM7F7A.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
