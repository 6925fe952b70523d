import{a as o,b as r,c as m}from"./chunk-MKD3VA2W.js";import"./chunk-PKK6FWU7.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
