import"./chunk-WOTSY6CP.js";
