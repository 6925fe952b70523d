import"./chunk-LQD5AU6A.js";
