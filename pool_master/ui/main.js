import"./chunk-4ZYIMAZN.js";
