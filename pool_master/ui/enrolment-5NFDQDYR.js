import{a as o,b as r,c as m}from"./chunk-GNWL5ZGC.js";import"./chunk-XDCXSE5O.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
