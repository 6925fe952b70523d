import{a as o}from"./chunk-4ALRTJKI.js";import"./chunk-7MVOGFC2.js";import"./chunk-HGGETEO3.js";import"./chunk-WRLHEFWR.js";export{o as LastFailover};
