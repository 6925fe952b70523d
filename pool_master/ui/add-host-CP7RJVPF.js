import{a as o}from"./chunk-ZTWOXJP2.js";import"./chunk-JVTYNUIU.js";export{o as addHost};
