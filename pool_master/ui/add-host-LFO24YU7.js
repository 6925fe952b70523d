import{a as o}from"./chunk-WLFAEWWD.js";import"./chunk-7HRMBTH6.js";export{o as addHost};
