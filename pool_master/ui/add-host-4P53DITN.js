import{a as o}from"./chunk-QHJULGVR.js";import"./chunk-SFZIZ56A.js";export{o as addHost};
