import"./chunk-7HIOSTDB.js";
