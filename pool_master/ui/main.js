import"./chunk-SWTLFWH7.js";
