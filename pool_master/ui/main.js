import"./chunk-GGXAPBUU.js";
