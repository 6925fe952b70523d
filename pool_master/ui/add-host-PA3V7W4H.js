import{a as o}from"./chunk-L6IAXDGG.js";import"./chunk-OGX33DI6.js";export{o as addHost};
