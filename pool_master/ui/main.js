import"./chunk-IDSLZEBI.js";
