import"./chunk-EPGOLQD6.js";
