import{a as o,b as r,c as m}from"./chunk-OXTZ32W7.js";import"./chunk-7HIOSTDB.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
