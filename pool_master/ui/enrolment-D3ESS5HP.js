import{a as o,b as r,c as m}from"./chunk-YEM53DVI.js";import"./chunk-MUD2N7BM.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
