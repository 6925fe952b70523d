import{a as o}from"./chunk-OU6KEPBI.js";import"./chunk-THSSO47X.js";import"./chunk-HGGETEO3.js";import"./chunk-USD2JD3E.js";export{o as LastFailover};
