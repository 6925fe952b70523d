import{a as o}from"./chunk-MIWR6U4P.js";import"./chunk-YWFMOK2A.js";import"./chunk-HGGETEO3.js";import"./chunk-MUD2N7BM.js";export{o as LastFailover};
