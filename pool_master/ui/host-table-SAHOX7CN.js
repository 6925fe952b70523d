import{a}from"./chunk-NBCLG6EF.js";import"./chunk-X75ISPHT.js";import"./chunk-NVISNO7M.js";export{a as HostTable};
