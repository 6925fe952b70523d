import"./chunk-HNNKFFTI.js";
