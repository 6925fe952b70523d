import{a as o}from"./chunk-NB7GM4JK.js";import"./chunk-LHWXWF4C.js";import"./chunk-HGGETEO3.js";import"./chunk-WW3SHZSC.js";export{o as LastFailover};
