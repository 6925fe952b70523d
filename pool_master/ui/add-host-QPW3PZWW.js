import{a as o}from"./chunk-2WQVBG44.js";import"./chunk-NI3VLN35.js";export{o as addHost};
