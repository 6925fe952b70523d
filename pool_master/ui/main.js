import"./chunk-IYCPEAHY.js";
