import"./chunk-NI3VLN35.js";
