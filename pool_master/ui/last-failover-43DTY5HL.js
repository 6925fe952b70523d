import{a as o}from"./chunk-VSDCRL7K.js";import"./chunk-M5PQVWKG.js";import"./chunk-HGGETEO3.js";import"./chunk-4FGCWAUC.js";export{o as LastFailover};
