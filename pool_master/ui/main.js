import"./chunk-TSAPWV2L.js";
