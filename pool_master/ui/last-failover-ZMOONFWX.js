import{a as o}from"./chunk-MEBC7BIZ.js";import"./chunk-IALXAFLF.js";import"./chunk-HGGETEO3.js";import"./chunk-JKBXJ77W.js";export{o as LastFailover};
