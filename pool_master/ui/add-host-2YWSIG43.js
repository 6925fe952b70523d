import{a as o}from"./chunk-M6L4OXRR.js";import"./chunk-FONN7AXM.js";export{o as addHost};
