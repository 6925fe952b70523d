import{a as o,b as r,c as m}from"./chunk-4CA6HEEU.js";import"./chunk-BGPZ3G7Y.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
