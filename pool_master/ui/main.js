import"./chunk-HDYJIRKK.js";
