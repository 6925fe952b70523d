import"./chunk-DPZPG4HK.js";
