import"./chunk-32QMCKSV.js";
