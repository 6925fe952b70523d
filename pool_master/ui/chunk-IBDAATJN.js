import{xa as i,ya as o}from"./chunk-DMWDPHSQ.js";function t({method:r,children:n}){let e=i(r);return o("fieldset",{class:"permission",disabled:e!=="",title:e||void 0,children:n})}export{t as a};
