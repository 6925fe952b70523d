import{a as o}from"./chunk-XMKAN3PP.js";import"./chunk-2ZZO53GR.js";export{o as addHost};
