import"./chunk-EU65GZAP.js";
