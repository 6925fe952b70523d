import{a as o,b as r,c as m}from"./chunk-2ZVXIB6Z.js";import"./chunk-FULBDJ7S.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
