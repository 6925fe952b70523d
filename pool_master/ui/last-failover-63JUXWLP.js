import{a as o}from"./chunk-B7W6PNZS.js";import"./chunk-EWKBHMZW.js";import"./chunk-HGGETEO3.js";import"./chunk-DPV7YJMB.js";export{o as LastFailover};
