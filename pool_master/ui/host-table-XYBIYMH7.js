import{a as o}from"./chunk-PZN2UPZL.js";import"./chunk-WRDDMCHQ.js";import"./chunk-EU65GZAP.js";export{o as HostTable};
