import"./chunk-FQ5WES5J.js";
