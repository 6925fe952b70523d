import"./chunk-2ZZO53GR.js";
