import"./chunk-MRUE4TTN.js";
