import"./chunk-KR57NKNZ.js";
