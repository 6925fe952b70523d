import{a as o,b as r,c as m}from"./chunk-ZWCLUC4W.js";import"./chunk-I22TVKJ5.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
