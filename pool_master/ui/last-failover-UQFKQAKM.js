import{a as o}from"./chunk-XY2P77N6.js";import"./chunk-ENHOSA7W.js";import"./chunk-HGGETEO3.js";import"./chunk-QNKTUX7G.js";export{o as LastFailover};
