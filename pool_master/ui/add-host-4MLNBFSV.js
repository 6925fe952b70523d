import{a as o}from"./chunk-6BKN33K5.js";import"./chunk-M7HXXIA2.js";export{o as addHost};
