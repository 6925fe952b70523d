import{a as o}from"./chunk-3RBZV37Z.js";import"./chunk-USD2JD3E.js";export{o as addHost};
