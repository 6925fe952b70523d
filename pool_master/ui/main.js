import"./chunk-TWUPAYQW.js";
