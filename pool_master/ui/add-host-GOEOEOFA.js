import{a}from"./chunk-N4OIXLLF.js";import"./chunk-RNATCEVG.js";export{a as addHost};
