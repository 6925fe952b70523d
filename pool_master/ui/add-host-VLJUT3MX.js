import{a as o}from"./chunk-E7H5YWU3.js";import"./chunk-Q7RYH56I.js";export{o as addHost};
