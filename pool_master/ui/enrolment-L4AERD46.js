import{a as o,b as r,c as m}from"./chunk-KPBSRCJO.js";import"./chunk-MLLRBSW5.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
