import{a as o,b as r,c as m}from"./chunk-RK3SQMYM.js";import"./chunk-XAMESBZB.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
