import{a as o}from"./chunk-5B33KGTF.js";import"./chunk-LVYOWPD7.js";export{o as addHost};
