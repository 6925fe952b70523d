import{a as o}from"./chunk-KYHUN7KY.js";import"./chunk-JPVNCPSJ.js";import"./chunk-HGGETEO3.js";import"./chunk-XMEY7SFW.js";export{o as LastFailover};
