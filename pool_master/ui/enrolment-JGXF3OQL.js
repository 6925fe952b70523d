import{a as o,b as r,c as m}from"./chunk-SSCE6ZIR.js";import"./chunk-2ZOUPDAV.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
