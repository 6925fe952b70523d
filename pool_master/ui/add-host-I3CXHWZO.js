import{a}from"./chunk-EZ3KFKTW.js";import"./chunk-2MW752IU.js";export{a as addHost};
