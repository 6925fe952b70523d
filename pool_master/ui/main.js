import"./chunk-7HRMBTH6.js";
