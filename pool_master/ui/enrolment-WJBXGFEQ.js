import{a as o,b as r,c as m}from"./chunk-P4QDZZ6A.js";import"./chunk-LVZOWAY4.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
