import"./chunk-MBEM5WXQ.js";
