import{a}from"./chunk-4OUSE7CR.js";import"./chunk-NKAKX3KQ.js";import"./chunk-XPOB2Z2J.js";export{a as HostTable};
