import{a as o}from"./chunk-NXQSGLRA.js";import"./chunk-HMHBKX7M.js";export{o as addHost};
