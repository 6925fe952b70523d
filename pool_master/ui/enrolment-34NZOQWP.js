import{a as o,b as r,c as m}from"./chunk-5MXJNOFD.js";import"./chunk-DSDIUUMX.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
