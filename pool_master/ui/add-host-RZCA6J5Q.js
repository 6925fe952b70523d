import{a as o}from"./chunk-MN7RJHZY.js";import"./chunk-27IS3YSO.js";export{o as addHost};
