import{a as o}from"./chunk-R4MW7VNT.js";import"./chunk-EAXW67UR.js";import"./chunk-HGGETEO3.js";import"./chunk-GHR36JAK.js";export{o as LastFailover};
