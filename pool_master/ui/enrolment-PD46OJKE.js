import{a as o,b as r,c as m}from"./chunk-MFYE5AHF.js";import"./chunk-IYCPEAHY.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
