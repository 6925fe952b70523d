import{a as o}from"./chunk-J5ADSGTF.js";import"./chunk-HC6C3HKP.js";import"./chunk-HGGETEO3.js";import"./chunk-4NJFDEZY.js";export{o as LastFailover};
