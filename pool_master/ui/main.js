import"./chunk-MLLRBSW5.js";
