import{a as o}from"./chunk-OXKMZFTJ.js";import"./chunk-AROLKM6Q.js";import"./chunk-A23Q2TER.js";import"./chunk-HGGETEO3.js";import"./chunk-DMWDPHSQ.js";export{o as LastFailover};
