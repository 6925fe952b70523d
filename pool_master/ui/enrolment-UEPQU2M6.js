import{a as o,b as r,c as m}from"./chunk-3JDC37I6.js";import"./chunk-HNNKFFTI.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
