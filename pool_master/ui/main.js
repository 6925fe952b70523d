import"./chunk-37BLCLO7.js";
