import"./chunk-LZZBEKDA.js";
