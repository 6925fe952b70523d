function o(r,i){let e=0,n=new ResizeObserver(()=>{cancelAnimationFrame(e),e=requestAnimationFrame(i)});return n.observe(r),()=>{n.disconnect(),cancelAnimationFrame(e)}}export{o as a};
