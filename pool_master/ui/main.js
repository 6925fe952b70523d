import"./chunk-5NLTCOIE.js";
