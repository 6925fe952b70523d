import{a as o,b as r,c as m}from"./chunk-IAEW77CS.js";import"./chunk-76EIGRA6.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
