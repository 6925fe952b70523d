import{a as o,b as r,c as m}from"./chunk-NZCVVRYS.js";import"./chunk-LVYOWPD7.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
