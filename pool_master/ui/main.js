import"./chunk-BGPZ3G7Y.js";
