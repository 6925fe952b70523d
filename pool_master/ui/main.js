import"./chunk-K23EIOZZ.js";
