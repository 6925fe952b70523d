import"./chunk-YTDDJX6Q.js";
