import{a as o,b as r,c as m}from"./chunk-EEW7SNME.js";import"./chunk-W752KWUY.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
