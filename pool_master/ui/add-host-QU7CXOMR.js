import{a as o}from"./chunk-CZ64X2YG.js";import"./chunk-LVZOWAY4.js";export{o as addHost};
