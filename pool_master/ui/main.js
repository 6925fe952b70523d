import"./chunk-TL7ATMED.js";
