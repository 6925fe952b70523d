import"./chunk-QHGERYJW.js";
