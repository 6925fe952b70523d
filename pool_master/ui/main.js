import"./chunk-DSDIUUMX.js";
