import{a as o}from"./chunk-M5T6KF3H.js";import"./chunk-REMN44SS.js";export{o as addHost};
