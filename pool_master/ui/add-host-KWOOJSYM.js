import{a as o}from"./chunk-CUDQHA34.js";import"./chunk-PKK6FWU7.js";export{o as addHost};
