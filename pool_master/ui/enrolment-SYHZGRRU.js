import{a as o,b as r,c as m}from"./chunk-IIR23NZD.js";import"./chunk-7HRMBTH6.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
