import{a as o}from"./chunk-3GUL7P7H.js";import"./chunk-BGPZ3G7Y.js";export{o as addHost};
