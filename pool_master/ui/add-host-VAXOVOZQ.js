import{a as o}from"./chunk-X6WDTUW5.js";import"./chunk-VKBNQCSE.js";export{o as addHost};
