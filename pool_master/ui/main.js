import"./chunk-TY7YMIVA.js";
