import"./chunk-WXASUBPY.js";
