import"./chunk-DPV7YJMB.js";
