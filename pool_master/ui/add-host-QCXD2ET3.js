import{a as o}from"./chunk-NUVOIFKI.js";import"./chunk-HNNKFFTI.js";export{o as addHost};
