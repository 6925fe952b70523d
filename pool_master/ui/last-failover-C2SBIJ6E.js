import{a as o}from"./chunk-ZE2JNPU6.js";import"./chunk-BZKQTQ47.js";import"./chunk-HGGETEO3.js";import"./chunk-YVEOW747.js";export{o as LastFailover};
