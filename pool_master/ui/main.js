import"./chunk-27IS3YSO.js";
