import"./chunk-JKBXJ77W.js";
