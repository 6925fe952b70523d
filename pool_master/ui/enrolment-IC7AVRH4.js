import{a as o,b as r,c as m}from"./chunk-47QFCI62.js";import"./chunk-DXPY25BH.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
