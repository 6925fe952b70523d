import{a}from"./chunk-LREITVPC.js";import"./chunk-BOMNGWDT.js";export{a as addHost};
