import{a}from"./chunk-IFXIJL7Z.js";import"./chunk-5G2MQRZ3.js";export{a as addHost};
