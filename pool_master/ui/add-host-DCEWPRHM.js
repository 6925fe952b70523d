import{a as o}from"./chunk-AKK6PXLF.js";import"./chunk-TWUPAYQW.js";export{o as addHost};
