import"./chunk-REMN44SS.js";
