import{a as o,b as r,c as m}from"./chunk-CUXX4OSJ.js";import"./chunk-DMWDPHSQ.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
