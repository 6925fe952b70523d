import{a as o,b as r,c as m}from"./chunk-E6RZOOPL.js";import"./chunk-LZZBEKDA.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
