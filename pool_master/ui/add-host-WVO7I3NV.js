import{a as o}from"./chunk-KFMAV43W.js";import"./chunk-P3KKFOON.js";export{o as addHost};
