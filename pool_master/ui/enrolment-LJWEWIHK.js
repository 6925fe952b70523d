import{a as o,b as r,c as m}from"./chunk-LM4ND77A.js";import"./chunk-VKBNQCSE.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
