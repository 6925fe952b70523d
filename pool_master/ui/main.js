import"./chunk-5TGIHE62.js";
