import"./chunk-OVYG33TE.js";
