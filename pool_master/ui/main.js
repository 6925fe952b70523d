import"./chunk-DMWDPHSQ.js";
