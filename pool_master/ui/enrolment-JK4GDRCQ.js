import{a as o,b as r,c as m}from"./chunk-IDMK3RJW.js";import"./chunk-CPX5JWBV.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
