import{a as o,b as r,c as m}from"./chunk-HB3I3KPS.js";import"./chunk-SWTLFWH7.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
