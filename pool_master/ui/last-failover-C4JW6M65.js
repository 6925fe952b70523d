import{a as o}from"./chunk-PQ7VKZIB.js";import"./chunk-3ST3HREI.js";import"./chunk-HGGETEO3.js";import"./chunk-V7N6O4WL.js";export{o as LastFailover};
