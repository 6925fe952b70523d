import"./chunk-VEPRTK2T.js";
