import"./chunk-I22TVKJ5.js";
