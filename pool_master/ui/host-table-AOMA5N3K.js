import{a}from"./chunk-4M5ZS4JE.js";import"./chunk-OSPFWXUA.js";import"./chunk-3F3ZTJIP.js";export{a as HostTable};
