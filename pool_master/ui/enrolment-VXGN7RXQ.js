import{a as o,b as r,c as m}from"./chunk-THWU4SFE.js";import"./chunk-XMEY7SFW.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
