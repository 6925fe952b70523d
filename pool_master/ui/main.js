import"./chunk-HMHBKX7M.js";
