import{a as o,b as r,c as m}from"./chunk-XTPAMMA2.js";import"./chunk-TSAPWV2L.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
