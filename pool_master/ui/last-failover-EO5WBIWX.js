import{a as o}from"./chunk-DD3AVXPI.js";import"./chunk-PYLKRV2R.js";import"./chunk-HGGETEO3.js";import"./chunk-K23EIOZZ.js";export{o as LastFailover};
