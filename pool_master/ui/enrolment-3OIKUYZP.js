import{a as o,b as r,c as m}from"./chunk-DJ4ZTADG.js";import"./chunk-P5H4N5NW.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
