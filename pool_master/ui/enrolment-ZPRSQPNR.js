import{a as o,b as r,c as m}from"./chunk-IZIIJ47K.js";import"./chunk-U4QEMWHS.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
