import"./chunk-5G2MQRZ3.js";
