import{a as o}from"./chunk-XOIK7V6V.js";import"./chunk-V7N6O4WL.js";export{o as addHost};
