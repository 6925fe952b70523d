import{a as o}from"./chunk-JPKIPQD7.js";import"./chunk-37BLCLO7.js";export{o as addHost};
