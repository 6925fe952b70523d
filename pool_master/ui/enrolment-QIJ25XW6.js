import{a as o,b as r,c as m}from"./chunk-UEE7LQBP.js";import"./chunk-LJGM7F7A.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
