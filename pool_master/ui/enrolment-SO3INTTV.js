import{a as o,b as r,c as m}from"./chunk-KD7ADLGN.js";import"./chunk-QNKTUX7G.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
