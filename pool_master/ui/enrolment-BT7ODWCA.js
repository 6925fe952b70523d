import{a as o,b as r,c as m}from"./chunk-UONU7E6O.js";import"./chunk-KBTAAZD4.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
