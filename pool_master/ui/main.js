import"./chunk-Q6CJTOZ3.js";
