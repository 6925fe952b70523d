import{a as o}from"./chunk-LBMIM6WN.js";import"./chunk-KR57NKNZ.js";export{o as addHost};
