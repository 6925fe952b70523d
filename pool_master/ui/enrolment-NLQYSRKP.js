import{a as o,b as r,c as m}from"./chunk-6GKSVK4L.js";import"./chunk-RSY23PCO.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
