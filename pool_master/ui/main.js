import"./chunk-T7ENDECU.js";
