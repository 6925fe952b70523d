import"./chunk-OSUFSERQ.js";
