import{a as o,b as r,c as m}from"./chunk-FUO6IBIJ.js";import"./chunk-JWXIJPV7.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
