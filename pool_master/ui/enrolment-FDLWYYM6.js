import{a as o,b as r,c as m}from"./chunk-5E66OU6S.js";import"./chunk-JVTYNUIU.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
