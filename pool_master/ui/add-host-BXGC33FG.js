import{a as o}from"./chunk-XXY3BDWJ.js";import"./chunk-OVYG33TE.js";export{o as addHost};
