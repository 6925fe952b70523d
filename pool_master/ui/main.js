import"./chunk-U4QEMWHS.js";
