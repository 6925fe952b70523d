import"./chunk-R4IT6KWY.js";
