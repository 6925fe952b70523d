import{a as o}from"./chunk-7RWI3ORV.js";import"./chunk-B5ENMMGD.js";import"./chunk-HGGETEO3.js";import"./chunk-2ZZO53GR.js";export{o as LastFailover};
