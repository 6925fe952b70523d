import{a as o,b as r,c as m}from"./chunk-PAHEFBNK.js";import"./chunk-YVEOW747.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
