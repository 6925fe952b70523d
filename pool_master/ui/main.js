import"./chunk-LAH5GS4O.js";
