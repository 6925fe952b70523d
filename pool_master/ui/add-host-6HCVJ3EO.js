import{a as o}from"./chunk-2VF6OUOL.js";import"./chunk-DMWDPHSQ.js";export{o as addHost};
