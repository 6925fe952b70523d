import{a as o}from"./chunk-J3YSKTRF.js";import"./chunk-SWTLFWH7.js";export{o as addHost};
