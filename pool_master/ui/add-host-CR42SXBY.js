import{a as o}from"./chunk-RAO57I4V.js";import"./chunk-PGVL6SUT.js";export{o as addHost};
