import{a}from"./chunk-TSCZD2WV.js";import"./chunk-5TGIHE62.js";export{a as addHost};
