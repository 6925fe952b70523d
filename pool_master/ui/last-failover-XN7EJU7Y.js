import{a as o}from"./chunk-C4CFKT6Y.js";import"./chunk-XZYTYZPR.js";import"./chunk-HGGETEO3.js";import"./chunk-M6EGU556.js";export{o as LastFailover};
