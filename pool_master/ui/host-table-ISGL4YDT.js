import{a}from"./chunk-475KIDJI.js";import"./chunk-WDROBM76.js";import"./chunk-2MW752IU.js";export{a as HostTable};
