import"./chunk-M7HXXIA2.js";
