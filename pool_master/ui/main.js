import"./chunk-RSY23PCO.js";
