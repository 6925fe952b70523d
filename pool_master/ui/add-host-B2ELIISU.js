import{a as o}from"./chunk-DLXMSFAF.js";import"./chunk-KSLOKXSY.js";export{o as addHost};
