import{a as o}from"./chunk-TNUO2O4W.js";import"./chunk-2ZOUPDAV.js";export{o as addHost};
