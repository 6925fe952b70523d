var i=t=>t.trim().split("/").filter(Boolean),n=t=>`${i(t).join("/")}/`,r=(t,s)=>!!s&&t.some(o=>n(o).startsWith(n(s)));export{i as a,r as b};
