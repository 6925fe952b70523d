import"./chunk-SFZIZ56A.js";
