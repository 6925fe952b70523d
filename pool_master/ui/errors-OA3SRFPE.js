import{a as o,b as r,c as m,d as p}from"./chunk-SLYG3HXB.js";import"./chunk-WOTSY6CP.js";export{o as errorFormatters,r as errorMessage,m as errorMessageForCode,p as readable};
