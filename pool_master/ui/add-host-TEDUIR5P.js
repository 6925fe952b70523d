import{a as o}from"./chunk-3V5GFNDQ.js";import"./chunk-GGXAPBUU.js";export{o as addHost};
