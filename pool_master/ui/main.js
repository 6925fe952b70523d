import"./chunk-XAMESBZB.js";
