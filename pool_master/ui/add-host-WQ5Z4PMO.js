import{a}from"./chunk-H3ZIFIFB.js";import"./chunk-ZI4A3KFN.js";export{a as addHost};
