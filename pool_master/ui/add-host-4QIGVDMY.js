import{a as o}from"./chunk-G3V2GCGK.js";import"./chunk-2NOLUKW4.js";export{o as addHost};
