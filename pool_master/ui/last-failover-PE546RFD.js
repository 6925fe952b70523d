import{a as o}from"./chunk-BM7LHUX7.js";import"./chunk-VGRENEDF.js";import"./chunk-HGGETEO3.js";import"./chunk-HDYJIRKK.js";export{o as LastFailover};
