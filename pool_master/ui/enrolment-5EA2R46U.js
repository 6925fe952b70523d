import{a as o,b as r,c as m}from"./chunk-67EHVVDF.js";import"./chunk-HMHBKX7M.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
