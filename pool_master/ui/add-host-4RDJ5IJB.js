import{a as o}from"./chunk-PE3C5O3Z.js";import"./chunk-M6EGU556.js";export{o as addHost};
