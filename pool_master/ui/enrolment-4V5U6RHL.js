import{a as o,b as r,c as m}from"./chunk-RPBCFMZA.js";import"./chunk-N4SWQZFX.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
