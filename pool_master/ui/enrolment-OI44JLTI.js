import{a as o,b as r,c as m}from"./chunk-5NINDURK.js";import"./chunk-SWT3EISG.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
