import{a}from"./chunk-MYJZRE6P.js";import"./chunk-QHGERYJW.js";export{a as addHost};
