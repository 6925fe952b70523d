import"./chunk-2NOLUKW4.js";
