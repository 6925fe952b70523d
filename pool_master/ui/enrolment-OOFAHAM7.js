import{a as o,b as r,c as m}from"./chunk-L554ZHDS.js";import"./chunk-PGVL6SUT.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
