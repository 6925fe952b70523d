import{a as o}from"./chunk-43Y2ZDVA.js";import"./chunk-KBTAAZD4.js";export{o as addHost};
