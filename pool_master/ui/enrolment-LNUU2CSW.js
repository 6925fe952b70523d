import{a as o,b as r,c as m}from"./chunk-JVR62AVB.js";import"./chunk-EPGOLQD6.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
