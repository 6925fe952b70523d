import{a}from"./chunk-QSAUYITQ.js";import"./chunk-3BHAVMG5.js";import"./chunk-O2M5CKPS.js";export{a as HostTable};
