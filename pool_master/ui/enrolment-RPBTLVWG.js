import{a as o,b as r,c as m}from"./chunk-X5WGE6VS.js";import"./chunk-5IITFJ4B.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
