import{a as o}from"./chunk-GJBNYB5B.js";import"./chunk-MEVAZJC3.js";import"./chunk-HGGETEO3.js";import"./chunk-JWXIJPV7.js";export{o as LastFailover};
