var o=["failed","skipped","passed"],s=({failed:e,passed:t})=>Number(e)===0&&Number(t)>0;export{o as a,s as b};
