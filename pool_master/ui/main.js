import"./chunk-5FHD35LW.js";
