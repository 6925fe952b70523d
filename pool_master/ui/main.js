import"./chunk-LAM6FLBJ.js";
