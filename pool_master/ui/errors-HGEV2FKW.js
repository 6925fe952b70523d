import{a as o,b as r,c as m,d as p}from"./chunk-4DZRGVHM.js";import"./chunk-K23EIOZZ.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
