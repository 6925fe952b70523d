import{a as o}from"./chunk-DLH22NXC.js";import"./chunk-MC4B3SNB.js";export{o as addHost};
