import"./chunk-TRPEXR6V.js";
