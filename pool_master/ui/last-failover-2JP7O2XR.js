import{a as o}from"./chunk-EG7SSXXB.js";import"./chunk-IXBCVCPT.js";import"./chunk-HGGETEO3.js";import"./chunk-PKK6FWU7.js";export{o as LastFailover};
