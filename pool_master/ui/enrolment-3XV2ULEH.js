import{a as o,b as r,c as m}from"./chunk-OLPMM5Q4.js";import"./chunk-WOTSY6CP.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
