import"./chunk-KSLOKXSY.js";
