import"./chunk-BOMNGWDT.js";
