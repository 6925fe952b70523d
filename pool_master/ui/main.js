import"./chunk-Q7RYH56I.js";
