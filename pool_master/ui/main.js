import"./chunk-2ZZUUT7R.js";
