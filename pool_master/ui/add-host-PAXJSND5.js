import{a as o}from"./chunk-4OLVC22A.js";import"./chunk-HDYJIRKK.js";export{o as addHost};
