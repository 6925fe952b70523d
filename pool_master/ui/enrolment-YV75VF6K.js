import{a as o,b as r,c as m}from"./chunk-OXYQQILW.js";import"./chunk-HSV5ZTIP.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
