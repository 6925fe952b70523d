import{a as o}from"./chunk-3MDNLHHO.js";import"./chunk-SWT3EISG.js";export{o as addHost};
