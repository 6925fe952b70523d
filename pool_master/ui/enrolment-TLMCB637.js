import{a as o,b as r,c as m}from"./chunk-KDLGKO2N.js";import"./chunk-M6EGU556.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
