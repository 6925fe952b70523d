import{a as o,b as r,c as m}from"./chunk-JJWRKVIT.js";import"./chunk-P3KKFOON.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
