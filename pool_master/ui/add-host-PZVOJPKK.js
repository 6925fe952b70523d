import{a as o}from"./chunk-A3FD4CY3.js";import"./chunk-4ZYIMAZN.js";export{o as addHost};
