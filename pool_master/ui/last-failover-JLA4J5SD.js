import{a as o}from"./chunk-O2KI3DSG.js";import"./chunk-KFGURYVS.js";import"./chunk-HGGETEO3.js";import"./chunk-LZZBEKDA.js";export{o as LastFailover};
