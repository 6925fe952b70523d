import{a as o,b as r,c as m}from"./chunk-X4F3N26G.js";import"./chunk-HDYJIRKK.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
