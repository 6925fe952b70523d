import{a as o,b as r,c as m}from"./chunk-U2FWE3YN.js";import"./chunk-MC4B3SNB.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
