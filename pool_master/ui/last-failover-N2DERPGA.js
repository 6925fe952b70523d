import{a as o}from"./chunk-35LINWUH.js";import"./chunk-V2DUI3EV.js";import"./chunk-HGGETEO3.js";import"./chunk-DSDIUUMX.js";export{o as LastFailover};
