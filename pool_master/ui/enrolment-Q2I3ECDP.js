import{a as o,b as r,c as m}from"./chunk-SASMV3DG.js";import"./chunk-LAM6FLBJ.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
