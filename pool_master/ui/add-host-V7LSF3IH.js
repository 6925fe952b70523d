import{a as o}from"./chunk-YV3ZTQ7M.js";import"./chunk-DSDIUUMX.js";export{o as addHost};
