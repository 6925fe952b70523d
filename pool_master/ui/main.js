import"./chunk-DXPY25BH.js";
