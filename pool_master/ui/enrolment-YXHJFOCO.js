import{a as o,b as r,c as m}from"./chunk-GVAJ2HBL.js";import"./chunk-5NLTCOIE.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
