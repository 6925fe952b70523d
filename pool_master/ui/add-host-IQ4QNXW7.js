import{a as o}from"./chunk-RSZZ3CTO.js";import"./chunk-3P5ZALMO.js";export{o as addHost};
