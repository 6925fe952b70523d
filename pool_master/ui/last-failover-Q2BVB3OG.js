import{a as o}from"./chunk-ZI52ZLUK.js";import"./chunk-QVZQKHI3.js";import"./chunk-HGGETEO3.js";import"./chunk-BGPZ3G7Y.js";export{o as LastFailover};
