import{a as o,b as r,c as m}from"./chunk-WXRRNLMO.js";import"./chunk-KR57NKNZ.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
