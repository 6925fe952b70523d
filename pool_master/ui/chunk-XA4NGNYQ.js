import{wa as i,xa as o}from"./chunk-P5H4N5NW.js";function t({method:r,children:n}){let e=i(r);return o("fieldset",{class:"permission",disabled:e!=="",title:e||void 0,children:n})}export{t as a};
