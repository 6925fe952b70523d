import{a as o}from"./chunk-PCK77NOO.js";import"./chunk-D35LKWMM.js";import"./chunk-HGGETEO3.js";import"./chunk-P3KKFOON.js";export{o as LastFailover};
