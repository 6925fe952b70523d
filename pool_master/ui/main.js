import"./chunk-P3KKFOON.js";
