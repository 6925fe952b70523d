import{a as o}from"./chunk-45BZTHOP.js";import"./chunk-KSZRQKFI.js";import"./chunk-HGGETEO3.js";import"./chunk-REMN44SS.js";export{o as LastFailover};
