import{a as o,b as r,c as m}from"./chunk-YWXMQU4M.js";import"./chunk-R4IT6KWY.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
