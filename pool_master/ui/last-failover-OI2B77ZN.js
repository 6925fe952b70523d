import{a as o}from"./chunk-P2KBC4SM.js";import"./chunk-VHT67OES.js";import"./chunk-HGGETEO3.js";import"./chunk-HMHBKX7M.js";export{o as LastFailover};
