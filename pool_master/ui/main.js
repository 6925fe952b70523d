import"./chunk-25QCUVVD.js";
