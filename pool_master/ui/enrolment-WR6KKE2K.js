import{a as o,b as r,c as m}from"./chunk-BPVMOMUD.js";import"./chunk-WRLHEFWR.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
