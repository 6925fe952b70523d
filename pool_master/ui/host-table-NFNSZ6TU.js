import{a as o}from"./chunk-TF5CIVN4.js";import"./chunk-RPE3MHHZ.js";import"./chunk-M7HXXIA2.js";export{o as HostTable};
