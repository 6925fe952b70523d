import{na as t,ya as o}from"./chunk-DMWDPHSQ.js";var m=10;function e({vms:r}){return r.length>0?o("p",{children:o("strong",{children:t(r,m)})}):null}export{e as a};
