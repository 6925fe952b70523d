import{a}from"./chunk-CP3IEQSK.js";import"./chunk-MDDNITVT.js";import"./chunk-ZI4A3KFN.js";export{a as HostTable};
