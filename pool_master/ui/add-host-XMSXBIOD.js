import{a as o}from"./chunk-DTSGQDY7.js";import"./chunk-LAH5GS4O.js";export{o as addHost};
