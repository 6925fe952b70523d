import{a as o}from"./chunk-WHD6MLNR.js";import"./chunk-KM6B24S3.js";import"./chunk-25QCUVVD.js";export{o as HostTable};
