import"./chunk-MUD2N7BM.js";
