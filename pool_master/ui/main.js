import"./chunk-4FGCWAUC.js";
