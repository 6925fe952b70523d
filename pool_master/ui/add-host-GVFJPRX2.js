import{a as o}from"./chunk-44LD2H7N.js";import"./chunk-XAMESBZB.js";export{o as addHost};
