import{a as o}from"./chunk-B4HZYWZO.js";import"./chunk-LP6D6ZCW.js";import"./chunk-HGGETEO3.js";import"./chunk-EPGOLQD6.js";export{o as LastFailover};
