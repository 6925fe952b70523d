import{a as o}from"./chunk-MZBBBVLL.js";import"./chunk-U36VXDGF.js";import"./chunk-HGGETEO3.js";import"./chunk-LAH5GS4O.js";export{o as LastFailover};
