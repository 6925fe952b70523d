import{a as o,b as r,c as m}from"./chunk-OMUO2MRR.js";import"./chunk-TWUPAYQW.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
