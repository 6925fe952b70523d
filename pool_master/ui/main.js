import"./chunk-CPX5JWBV.js";
