import{a as o,b as r,c as m}from"./chunk-NP4GCRPO.js";import"./chunk-B7QGD66N.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
