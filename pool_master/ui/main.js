import"./chunk-LDIMOPYY.js";
