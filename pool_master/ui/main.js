import"./chunk-X6YNWYWD.js";
