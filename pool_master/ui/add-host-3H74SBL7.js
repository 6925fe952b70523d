import{a as o}from"./chunk-T5JSDYML.js";import"./chunk-RSY23PCO.js";export{o as addHost};
