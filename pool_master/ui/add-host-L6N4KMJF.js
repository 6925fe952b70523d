import{a as o}from"./chunk-KBX3MY6K.js";import"./chunk-VEPRTK2T.js";export{o as addHost};
