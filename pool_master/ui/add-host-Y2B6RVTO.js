import{a as o}from"./chunk-NNJAIXGJ.js";import"./chunk-DXPY25BH.js";export{o as addHost};
