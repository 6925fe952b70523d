import{a as o}from"./chunk-C7HAZKD2.js";import"./chunk-76EIGRA6.js";export{o as addHost};
