import"./chunk-PKK6FWU7.js";
