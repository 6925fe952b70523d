import{a as o}from"./chunk-FH6OX7CX.js";import"./chunk-ATTQIPA3.js";export{o as addHost};
