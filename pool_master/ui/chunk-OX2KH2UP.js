import{O as o,la as t}from"./chunk-5IITFJ4B.js";var m=10;function e({vms:r}){return r.length>0?o("p",{children:o("strong",{children:t(r,m)})}):null}export{e as a};
