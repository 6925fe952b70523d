import{a as o}from"./chunk-SFKS7WFN.js";import"./chunk-NGQKR6YX.js";import"./chunk-HGGETEO3.js";import"./chunk-DXPY25BH.js";export{o as LastFailover};
