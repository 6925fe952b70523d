import"./chunk-YZVUIGF5.js";
