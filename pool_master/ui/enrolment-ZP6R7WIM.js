import{a as o,b as r,c as m}from"./chunk-TMJPTXCA.js";import"./chunk-4FGCWAUC.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
