import{a as o}from"./chunk-BZRXJFSH.js";import"./chunk-7776FLKE.js";export{o as addHost};
