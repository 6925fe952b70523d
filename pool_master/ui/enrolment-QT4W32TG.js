import{a as o,b as r,c as m}from"./chunk-JATL5U7Y.js";import"./chunk-K23EIOZZ.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
