import{a}from"./chunk-3NSOAJXX.js";import"./chunk-LDIMOPYY.js";export{a as addHost};
