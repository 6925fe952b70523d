import{a}from"./chunk-VWM6QEUJ.js";import"./chunk-QH5AIIHO.js";import"./chunk-YTDDJX6Q.js";export{a as HostTable};
