import"./chunk-V7N6O4WL.js";
