import"./chunk-3F3ZTJIP.js";
