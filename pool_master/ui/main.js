import"./chunk-SWT3EISG.js";
