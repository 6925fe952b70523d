import{a as o}from"./chunk-AQBRDD4U.js";import"./chunk-EU65GZAP.js";export{o as addHost};
