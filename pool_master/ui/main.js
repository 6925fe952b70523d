import"./chunk-3QISIRAE.js";
