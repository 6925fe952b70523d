import{a as o}from"./chunk-IHEBP7VL.js";import"./chunk-WOTSY6CP.js";export{o as addHost};
