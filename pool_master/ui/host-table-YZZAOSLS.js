import{a as o}from"./chunk-TQJJZV4T.js";import"./chunk-LGVQRTDL.js";import"./chunk-TSAPWV2L.js";export{o as HostTable};
