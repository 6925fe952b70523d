import{a as o,b as r,c as m}from"./chunk-T6Z3OLQF.js";import"./chunk-2ZZO53GR.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
