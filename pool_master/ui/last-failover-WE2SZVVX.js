import{a as o}from"./chunk-IIBFXJS3.js";import"./chunk-VXX7LQ3M.js";import"./chunk-HGGETEO3.js";import"./chunk-LVZOWAY4.js";export{o as LastFailover};
