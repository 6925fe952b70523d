import"./chunk-5IITFJ4B.js";
