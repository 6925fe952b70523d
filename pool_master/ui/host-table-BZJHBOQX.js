import{a}from"./chunk-WN7ECDBS.js";import"./chunk-XK77HZJG.js";import"./chunk-5G2MQRZ3.js";export{a as HostTable};
