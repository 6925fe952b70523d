import{a as o,b as r,c as m}from"./chunk-NRR2FC25.js";import"./chunk-4ZYIMAZN.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
