import{a}from"./chunk-57XYNNOK.js";import"./chunk-V4QSZSQA.js";import"./chunk-BOMNGWDT.js";export{a as HostTable};
