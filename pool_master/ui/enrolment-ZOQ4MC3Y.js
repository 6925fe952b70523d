import{a as o,b as r,c as m}from"./chunk-IZDMLWEW.js";import"./chunk-M7HXXIA2.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
