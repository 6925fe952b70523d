import{a as o}from"./chunk-UODWAO2M.js";import"./chunk-AF6RZJ5I.js";import"./chunk-HGGETEO3.js";import"./chunk-ATTQIPA3.js";export{o as LastFailover};
