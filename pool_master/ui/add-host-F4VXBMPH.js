import{a as o}from"./chunk-RITLJZBO.js";import"./chunk-DPZPG4HK.js";export{o as addHost};
