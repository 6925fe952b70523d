import"./chunk-NVISNO7M.js";
