import{a as o}from"./chunk-SSZ3YGK3.js";import"./chunk-U4QEMWHS.js";export{o as addHost};
