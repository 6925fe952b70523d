import"./chunk-MKX2WUX5.js";
