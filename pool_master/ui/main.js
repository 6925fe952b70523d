import"./chunk-QNKTUX7G.js";
