import{a as o}from"./chunk-YOHUDSF6.js";import"./chunk-LZZBEKDA.js";export{o as addHost};
