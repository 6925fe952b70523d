import{a as o,b as r,c as m}from"./chunk-IYAZDJJQ.js";import"./chunk-3P5ZALMO.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
