import{a as o}from"./chunk-I4D66VSO.js";import"./chunk-YVEOW747.js";export{o as addHost};
