import{a as o,b as r,c as m}from"./chunk-TZHGWP4G.js";import"./chunk-GGXAPBUU.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
