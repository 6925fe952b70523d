import{a as o}from"./chunk-GUVIWDM6.js";import"./chunk-ZM67GG73.js";import"./chunk-HGGETEO3.js";import"./chunk-B7QGD66N.js";export{o as LastFailover};
