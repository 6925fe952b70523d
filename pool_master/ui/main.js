import"./chunk-WW3SHZSC.js";
