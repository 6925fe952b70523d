import{a}from"./chunk-H7C2VGT6.js";import"./chunk-7ZY44H23.js";import"./chunk-E45EJHVD.js";export{a as HostTable};
