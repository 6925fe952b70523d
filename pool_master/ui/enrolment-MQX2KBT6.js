import{a as o,b as r,c as m}from"./chunk-7ARUNY44.js";import"./chunk-VEPRTK2T.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
