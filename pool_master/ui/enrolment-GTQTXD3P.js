import{a as o,b as r,c as m}from"./chunk-NJ7Y6FUG.js";import"./chunk-27IS3YSO.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
