import"./chunk-M6EGU556.js";
