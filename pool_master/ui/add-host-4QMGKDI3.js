import{a as o}from"./chunk-YTGXDUOC.js";import"./chunk-TSAPWV2L.js";export{o as addHost};
