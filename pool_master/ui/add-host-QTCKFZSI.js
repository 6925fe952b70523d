import{a as o}from"./chunk-7NED3V5V.js";import"./chunk-GHR36JAK.js";export{o as addHost};
