import{a as o}from"./chunk-UJNYZEXB.js";import"./chunk-CPQN7SXL.js";import"./chunk-HGGETEO3.js";import"./chunk-3QISIRAE.js";export{o as LastFailover};
