import{a as o}from"./chunk-S4SJSJC3.js";import"./chunk-B7QGD66N.js";export{o as addHost};
