import"./chunk-4NJFDEZY.js";
