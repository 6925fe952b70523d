import{a as o,b as r,c as m}from"./chunk-2LPMGSOT.js";import"./chunk-X6YNWYWD.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
