import{a as o,b as r,c as m}from"./chunk-Q7LWDBV2.js";import"./chunk-OGX33DI6.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
