import"./chunk-3P5ZALMO.js";
