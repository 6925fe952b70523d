import{a as o}from"./chunk-IK7ZZKOF.js";import"./chunk-6WT2YKBX.js";import"./chunk-HGGETEO3.js";import"./chunk-SFZIZ56A.js";export{o as LastFailover};
