import{a as o}from"./chunk-KU57WQ5D.js";import"./chunk-P5H4N5NW.js";export{o as addHost};
