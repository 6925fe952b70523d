import"./chunk-2MW752IU.js";
