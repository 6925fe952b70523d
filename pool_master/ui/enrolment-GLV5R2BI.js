import{a as o,b as r,c as m}from"./chunk-OULLTBMB.js";import"./chunk-2NOLUKW4.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
