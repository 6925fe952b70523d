import{a as o,b as r,c as m}from"./chunk-5A4WDP7Q.js";import"./chunk-JKBXJ77W.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
