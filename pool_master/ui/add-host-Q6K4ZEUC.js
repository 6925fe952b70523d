import{a}from"./chunk-E5NWCU4P.js";import"./chunk-NVISNO7M.js";export{a as addHost};
