import{a as o}from"./chunk-AWYKZDIZ.js";import"./chunk-N4SWQZFX.js";export{o as addHost};
