import{a as o}from"./chunk-T35VI4CW.js";import"./chunk-4VF3BFNC.js";import"./chunk-HGGETEO3.js";import"./chunk-4ZYIMAZN.js";export{o as LastFailover};
