import{a as o,b as r,c as m}from"./chunk-OS46NEOV.js";import"./chunk-NI3VLN35.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
