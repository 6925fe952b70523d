import{a as o}from"./chunk-LPDWRZEK.js";import"./chunk-3RDP6YX4.js";import"./chunk-HGGETEO3.js";import"./chunk-P5H4N5NW.js";export{o as LastFailover};
