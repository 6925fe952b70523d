import{a as o}from"./chunk-XN5YEGIA.js";import"./chunk-7HIOSTDB.js";export{o as addHost};
