import{a as o}from"./chunk-SF6YADTF.js";import"./chunk-IYCPEAHY.js";export{o as addHost};
