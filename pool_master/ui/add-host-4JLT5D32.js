import{a as o}from"./chunk-JBFTQAH7.js";import"./chunk-LAM6FLBJ.js";export{o as addHost};
