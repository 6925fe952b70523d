import{a as o}from"./chunk-SMKBC3PI.js";import"./chunk-I22TVKJ5.js";export{o as addHost};
