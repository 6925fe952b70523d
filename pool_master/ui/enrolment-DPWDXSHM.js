import{a as o,b as r,c as m}from"./chunk-MQSOTB3G.js";import"./chunk-2ZZUUT7R.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
