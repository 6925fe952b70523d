import{a as o,b as r,c as m}from"./chunk-5I7YEDVV.js";import"./chunk-OVYG33TE.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
