import"./chunk-KBTAAZD4.js";
