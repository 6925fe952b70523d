import{a}from"./chunk-LYMKWAOQ.js";import"./chunk-3FUXIDJF.js";import"./chunk-5TGIHE62.js";export{a as HostTable};
