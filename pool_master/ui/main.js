import"./chunk-VKBNQCSE.js";
