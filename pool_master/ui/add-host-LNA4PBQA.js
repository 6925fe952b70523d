import{a as o}from"./chunk-MQISKOTS.js";import"./chunk-ST6WIU33.js";export{o as addHost};
