import"./chunk-FONN7AXM.js";
