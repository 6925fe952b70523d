import{a as o,b as r,c as m}from"./chunk-Q4EUWLJZ.js";import"./chunk-FHUE6KGU.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
