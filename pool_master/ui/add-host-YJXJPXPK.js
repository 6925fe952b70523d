import{a as o}from"./chunk-2YIKZ73J.js";import"./chunk-4FGCWAUC.js";export{o as addHost};
