import{a as o}from"./chunk-M2KISHLM.js";import"./chunk-WNVUREIE.js";import"./chunk-HGGETEO3.js";import"./chunk-KBTAAZD4.js";export{o as LastFailover};
