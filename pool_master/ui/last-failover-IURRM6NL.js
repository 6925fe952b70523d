import{a as o}from"./chunk-3UOXFON7.js";import"./chunk-GVY5QTNX.js";import"./chunk-HGGETEO3.js";import"./chunk-7HRMBTH6.js";export{o as LastFailover};
