import{a as o}from"./chunk-YADYZDYN.js";import"./chunk-4NJFDEZY.js";export{o as addHost};
