import{a as o,b as r,c as m,d as p}from"./chunk-TKYV6BBS.js";import"./chunk-SWTLFWH7.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
