import"./chunk-FHUE6KGU.js";
