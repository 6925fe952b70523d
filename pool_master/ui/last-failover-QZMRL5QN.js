import{a as o}from"./chunk-O4L6VVM5.js";import"./chunk-HPJFET4U.js";import"./chunk-HGGETEO3.js";import"./chunk-JVTYNUIU.js";export{o as LastFailover};
