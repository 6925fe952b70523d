import{a as o}from"./chunk-HDEQAFHH.js";import"./chunk-XDCXSE5O.js";export{o as addHost};
