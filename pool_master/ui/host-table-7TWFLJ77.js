import{a}from"./chunk-TZSM2BFT.js";import"./chunk-PWUZIAC7.js";import"./chunk-LDIMOPYY.js";export{a as HostTable};
