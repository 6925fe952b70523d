import{a as o,b as r,c as m}from"./chunk-RR5MGJNK.js";import"./chunk-ST6WIU33.js";export{m as EnrolDialog,r as EnrolSteps,o as isEnrolling};
