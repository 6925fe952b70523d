import{a as o}from"./chunk-OXBWRONC.js";import"./chunk-FHUE6KGU.js";export{o as addHost};
