import{a as o}from"./chunk-S5U53C2B.js";import"./chunk-YZVUIGF5.js";export{o as addHost};
