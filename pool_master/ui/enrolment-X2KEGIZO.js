import{a as o,b as r,c as m}from"./chunk-M6GDTT7X.js";import"./chunk-3QISIRAE.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
