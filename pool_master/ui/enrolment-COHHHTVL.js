import{a as o,b as r,c as m}from"./chunk-53IQK3DF.js";import"./chunk-V7N6O4WL.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
