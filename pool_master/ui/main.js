import"./chunk-B7QGD66N.js";
