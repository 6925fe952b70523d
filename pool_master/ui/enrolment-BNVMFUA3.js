import{a as o,b as r,c as m}from"./chunk-NGP63O2N.js";import"./chunk-KSLOKXSY.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
