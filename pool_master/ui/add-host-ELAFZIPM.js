import{a as o}from"./chunk-RG32NOQ7.js";import"./chunk-2ZZUUT7R.js";export{o as addHost};
