import{a as o}from"./chunk-6S53M5S2.js";import"./chunk-EPGOLQD6.js";export{o as addHost};
