import{a as o}from"./chunk-D2TERJXS.js";import"./chunk-MP5MKKD2.js";import"./chunk-HGGETEO3.js";import"./chunk-Q7RYH56I.js";export{o as LastFailover};
