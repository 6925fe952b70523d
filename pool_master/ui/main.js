import"./chunk-XPOB2Z2J.js";
