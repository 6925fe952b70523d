import{a as o,b as r,c as m}from"./chunk-VR2QMRYK.js";import"./chunk-Q7RYH56I.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
