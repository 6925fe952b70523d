import{a as o}from"./chunk-D2M6A5OP.js";import"./chunk-22XGQ5KC.js";import"./chunk-HGGETEO3.js";import"./chunk-SWTLFWH7.js";export{o as LastFailover};
