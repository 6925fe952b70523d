import{a as o}from"./chunk-TTUUQFST.js";import"./chunk-WRLHEFWR.js";export{o as addHost};
