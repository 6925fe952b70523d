import{a as o,b as r,c as m}from"./chunk-BKV32CNT.js";import"./chunk-Q6CJTOZ3.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
