import{a as o}from"./chunk-I7GS7LOC.js";import"./chunk-EGF74T5J.js";import"./chunk-MRUE4TTN.js";export{o as HostTable};
