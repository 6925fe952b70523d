import{a as o}from"./chunk-UZIZWGNJ.js";import"./chunk-VF3KGZYV.js";import"./chunk-HGGETEO3.js";import"./chunk-76EIGRA6.js";export{o as LastFailover};
