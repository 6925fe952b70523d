import{a}from"./chunk-E7PUONZV.js";import"./chunk-OSUFSERQ.js";export{a as addHost};
