import{a as o}from"./chunk-KIAM437B.js";import"./chunk-W5QICA24.js";import"./chunk-HGGETEO3.js";import"./chunk-LJGM7F7A.js";export{o as LastFailover};
