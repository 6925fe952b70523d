import{a as o}from"./chunk-RBUHPATP.js";import"./chunk-JKBXJ77W.js";export{o as addHost};
