import{a as o}from"./chunk-WVFXG34Z.js";import"./chunk-O4SIT5OS.js";import"./chunk-HGGETEO3.js";import"./chunk-27IS3YSO.js";export{o as LastFailover};
