import{wa as i,xa as o}from"./chunk-HMHBKX7M.js";function t({method:r,children:n}){let e=i(r);return o("fieldset",{class:"permission",disabled:e!=="",title:e||void 0,children:n})}export{t as a};
