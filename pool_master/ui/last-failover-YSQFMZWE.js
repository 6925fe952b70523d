import{a as o}from"./chunk-53B7RZ2N.js";import"./chunk-VH74IS67.js";import"./chunk-HGGETEO3.js";import"./chunk-FHUE6KGU.js";export{o as LastFailover};
