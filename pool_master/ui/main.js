import"./chunk-JWXIJPV7.js";
