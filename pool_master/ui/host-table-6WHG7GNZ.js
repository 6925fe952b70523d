import{a}from"./chunk-BCKUUOQY.js";import"./chunk-QQWLMFJE.js";import"./chunk-OSUFSERQ.js";export{a as HostTable};
