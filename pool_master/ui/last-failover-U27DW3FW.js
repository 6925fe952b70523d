import{a as o}from"./chunk-RL3TVLUE.js";import"./chunk-VGRVZYFP.js";import"./chunk-JU2Z4BFG.js";import"./chunk-HGGETEO3.js";import"./chunk-WOTSY6CP.js";export{o as LastFailover};
