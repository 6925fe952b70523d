import"./chunk-XMEY7SFW.js";
