import{a as o,b as r,c as m}from"./chunk-EU33DKOW.js";import"./chunk-T7ENDECU.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
