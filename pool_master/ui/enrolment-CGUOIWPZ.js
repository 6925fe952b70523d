import{a as o,b as r,c as m}from"./chunk-57VG76BM.js";import"./chunk-4NJFDEZY.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
