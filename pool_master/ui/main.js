import"./chunk-ZI4A3KFN.js";
