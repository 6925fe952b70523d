import"./chunk-OSDKLUIP.js";
