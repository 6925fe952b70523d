import"./chunk-P5H4N5NW.js";
