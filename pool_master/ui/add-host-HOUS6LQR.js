import{a as o}from"./chunk-IRZM4MT6.js";import"./chunk-W752KWUY.js";export{o as addHost};
