import{a as o}from"./chunk-7ZSSEHXJ.js";import"./chunk-MBEM5WXQ.js";export{o as addHost};
