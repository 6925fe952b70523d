import"./chunk-7776FLKE.js";
