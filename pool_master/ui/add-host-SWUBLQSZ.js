import{a as o}from"./chunk-GACO5AHT.js";import"./chunk-X6YNWYWD.js";export{o as addHost};
