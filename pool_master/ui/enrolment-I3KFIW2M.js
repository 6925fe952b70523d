import{a as o,b as r,c as m}from"./chunk-54AA6BEG.js";import"./chunk-USD2JD3E.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
