import"./chunk-76EIGRA6.js";
