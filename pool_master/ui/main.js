import"./chunk-RNATCEVG.js";
