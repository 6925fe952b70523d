import{a as o}from"./chunk-HLP3NRBW.js";import"./chunk-Q6CJTOZ3.js";export{o as addHost};
