import{a as o}from"./chunk-JM4DPUZT.js";import"./chunk-WW3SHZSC.js";export{o as addHost};
