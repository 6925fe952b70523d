import{a as o,b as r,c as m}from"./chunk-BBQDCTN3.js";import"./chunk-REMN44SS.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
