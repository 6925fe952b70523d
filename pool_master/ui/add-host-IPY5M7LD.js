import{a as o}from"./chunk-HYKOFXM3.js";import"./chunk-3QISIRAE.js";export{o as addHost};
