import{a as o}from"./chunk-BFDBIK6F.js";import"./chunk-7UOZUWMO.js";import"./chunk-HGGETEO3.js";import"./chunk-FONN7AXM.js";export{o as LastFailover};
