import{a}from"./chunk-6USTVKGP.js";import"./chunk-THFFB6AA.js";import"./chunk-RNATCEVG.js";export{a as HostTable};
