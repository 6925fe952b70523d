import{a as o}from"./chunk-OSFZLI3X.js";import"./chunk-FJZ4WWVY.js";import"./chunk-HGGETEO3.js";import"./chunk-GGXAPBUU.js";export{o as LastFailover};
