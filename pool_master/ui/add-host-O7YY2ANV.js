import{a as o}from"./chunk-OXSJXJK4.js";import"./chunk-QNKTUX7G.js";export{o as addHost};
