import"./chunk-HSV5ZTIP.js";
