import{a as o}from"./chunk-V3MAA3N2.js";import"./chunk-T7ENDECU.js";export{o as addHost};
