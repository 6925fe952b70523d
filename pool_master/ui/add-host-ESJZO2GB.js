import{a as o}from"./chunk-PZCWUOQB.js";import"./chunk-5NLTCOIE.js";export{o as addHost};
