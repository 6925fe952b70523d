import"./chunk-ST6WIU33.js";
