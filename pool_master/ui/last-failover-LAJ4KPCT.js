import{a as o}from"./chunk-OS7YQNLY.js";import"./chunk-4UMYC2OF.js";import"./chunk-HGGETEO3.js";import"./chunk-T7ENDECU.js";export{o as LastFailover};
