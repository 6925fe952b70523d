import{a as o,b as r,c as m}from"./chunk-A2HFUC7L.js";import"./chunk-LAH5GS4O.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
