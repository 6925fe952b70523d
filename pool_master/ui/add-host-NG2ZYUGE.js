import{a as o}from"./chunk-X3AVPJFK.js";import"./chunk-JWXIJPV7.js";export{o as addHost};
