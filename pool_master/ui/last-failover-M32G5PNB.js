import{a as o}from"./chunk-3PEEWBYK.js";import"./chunk-PEHDJXDB.js";import"./chunk-HGGETEO3.js";import"./chunk-NI3VLN35.js";export{o as LastFailover};
