import{a as o}from"./chunk-4IBO72X5.js";import"./chunk-MRUE4TTN.js";export{o as addHost};
