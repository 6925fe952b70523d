import"./chunk-OGX33DI6.js";
