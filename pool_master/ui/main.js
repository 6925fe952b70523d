import"./chunk-LJGM7F7A.js";
