import{a as o}from"./chunk-BNECVEPA.js";import"./chunk-R4IT6KWY.js";export{o as addHost};
