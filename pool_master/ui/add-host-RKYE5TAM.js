import{a as o}from"./chunk-FVZDJSXJ.js";import"./chunk-25QCUVVD.js";export{o as addHost};
