import"./chunk-B7J5KMYT.js";
