import{a as o}from"./chunk-TAFCYREL.js";import"./chunk-5IITFJ4B.js";export{o as addHost};
