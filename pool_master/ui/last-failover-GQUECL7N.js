import{a as o}from"./chunk-3EYSGARA.js";import"./chunk-NIKYZX2F.js";import"./chunk-HGGETEO3.js";import"./chunk-X6YNWYWD.js";export{o as LastFailover};
