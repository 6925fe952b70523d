import{a as o,b as r,c as m}from"./chunk-RL2SVGXY.js";import"./chunk-FQ5WES5J.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
