import"./chunk-YVEOW747.js";
