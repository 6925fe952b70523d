import{a as o,b as r,c as m}from"./chunk-6V2DHE32.js";import"./chunk-QBPX7NHT.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
