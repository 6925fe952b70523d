import{a as o}from"./chunk-HGWTQSED.js";import"./chunk-FQ5WES5J.js";export{o as addHost};
