import{a as o}from"./chunk-QW254JAX.js";import"./chunk-CPX5JWBV.js";export{o as addHost};
