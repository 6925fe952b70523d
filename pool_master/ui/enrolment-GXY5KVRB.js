import{a as o,b as r,c as m}from"./chunk-UKU5G3FM.js";import"./chunk-ATTQIPA3.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
