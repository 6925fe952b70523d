import{a as o,b as r,c as m}from"./chunk-ER4JJBGZ.js";import"./chunk-7776FLKE.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
