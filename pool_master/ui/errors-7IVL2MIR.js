import{a as o,b as r,c as m,d as p}from"./chunk-RZLXL4DO.js";import"./chunk-HDYJIRKK.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
