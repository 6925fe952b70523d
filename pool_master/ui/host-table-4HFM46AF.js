import{a as o}from"./chunk-BUADTCL6.js";import"./chunk-DM7IGCYK.js";import"./chunk-LVYOWPD7.js";export{o as HostTable};
