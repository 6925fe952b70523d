import{a as o,b as r,c as m}from"./chunk-CFHTNORN.js";import"./chunk-DPZPG4HK.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
