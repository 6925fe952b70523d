import{a as o}from"./chunk-24XPLVSD.js";import"./chunk-DPV7YJMB.js";export{o as addHost};
