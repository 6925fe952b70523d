import{a}from"./chunk-25BH3RCM.js";import"./chunk-VCEYC2QX.js";import"./chunk-TY7YMIVA.js";export{a as HostTable};
