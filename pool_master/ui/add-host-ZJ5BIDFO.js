import{a as o}from"./chunk-X5M2F6JK.js";import"./chunk-FULBDJ7S.js";export{o as addHost};
