import{a as o,b as r,c as m}from"./chunk-JV3GWXCP.js";import"./chunk-WW3SHZSC.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
