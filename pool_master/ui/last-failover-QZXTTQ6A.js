import{a as o}from"./chunk-EVK3O4PQ.js";import"./chunk-BBQL6TUO.js";import"./chunk-HGGETEO3.js";import"./chunk-QBPX7NHT.js";export{o as LastFailover};
