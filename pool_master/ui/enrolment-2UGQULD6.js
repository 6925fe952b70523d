import{a as o,b as r,c as m}from"./chunk-YDOXG2PE.js";import"./chunk-FONN7AXM.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
