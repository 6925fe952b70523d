import"./chunk-ATTQIPA3.js";
