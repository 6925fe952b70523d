import"./chunk-XDCXSE5O.js";
