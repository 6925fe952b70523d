import{a as o}from"./chunk-H5AGMUFY.js";import"./chunk-MLLRBSW5.js";export{o as addHost};
