import{a}from"./chunk-IEXJBVEI.js";import"./chunk-I4CRKAKS.js";import"./chunk-QHGERYJW.js";export{a as HostTable};
