import{a as o,b as r,c as m}from"./chunk-DRPZNLKX.js";import"./chunk-MBEM5WXQ.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
