import{a as o}from"./chunk-5CFAMARI.js";import"./chunk-K23EIOZZ.js";export{o as addHost};
