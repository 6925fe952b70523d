import{a as o}from"./chunk-37DKDJHG.js";import"./chunk-MUD2N7BM.js";export{o as addHost};
