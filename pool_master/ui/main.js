import"./chunk-JVTYNUIU.js";
