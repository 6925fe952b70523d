import"./chunk-WRLHEFWR.js";
