import{a as o,b as r,c as m}from"./chunk-YSHK4K74.js";import"./chunk-DPV7YJMB.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
