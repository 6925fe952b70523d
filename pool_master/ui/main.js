import"./chunk-FULBDJ7S.js";
