import"./chunk-N4SWQZFX.js";
