import"./chunk-GHR36JAK.js";
