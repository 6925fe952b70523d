import"./chunk-USD2JD3E.js";
