import"./chunk-W752KWUY.js";
