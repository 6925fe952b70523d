import{a as o}from"./chunk-KDUUVLV2.js";import"./chunk-QBPX7NHT.js";export{o as addHost};
