import{a as o,b as r,c as m}from"./chunk-LPBWTSSR.js";import"./chunk-37BLCLO7.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
