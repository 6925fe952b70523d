import{na as t,xa as o}from"./chunk-P5H4N5NW.js";var m=10;function e({vms:r}){return r.length>0?o("p",{children:o("strong",{children:t(r,m)})}):null}export{e as a};
