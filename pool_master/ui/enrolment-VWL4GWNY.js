import{a as o,b as r,c as m}from"./chunk-ENLEF5QI.js";import"./chunk-YZVUIGF5.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
