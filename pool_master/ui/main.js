import"./chunk-MC4B3SNB.js";
