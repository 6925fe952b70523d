import{a as o}from"./chunk-MFWZIZ24.js";import"./chunk-GEJ7ZXKC.js";import"./chunk-HGGETEO3.js";import"./chunk-MLLRBSW5.js";export{o as LastFailover};
