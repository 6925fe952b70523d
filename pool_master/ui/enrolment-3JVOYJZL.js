import{a as o,b as r,c as m}from"./chunk-SKDTPFPR.js";import"./chunk-SFZIZ56A.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
