import"./chunk-LVYOWPD7.js";
