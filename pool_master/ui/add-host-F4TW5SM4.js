import{a as o}from"./chunk-RJ2TKWUO.js";import"./chunk-HSV5ZTIP.js";export{o as addHost};
