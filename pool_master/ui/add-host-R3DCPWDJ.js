import{a as o}from"./chunk-X5WA5E5I.js";import"./chunk-LJGM7F7A.js";export{o as addHost};
