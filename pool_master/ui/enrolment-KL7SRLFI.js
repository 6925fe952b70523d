import{a as o,b as r,c as m}from"./chunk-F6IKIW5F.js";import"./chunk-GHR36JAK.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
