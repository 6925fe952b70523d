import"./chunk-E45EJHVD.js";
