import{a as o}from"./chunk-E6YL4C6J.js";import"./chunk-XMEY7SFW.js";export{o as addHost};
