import"./chunk-PPR5TH4E.js";
