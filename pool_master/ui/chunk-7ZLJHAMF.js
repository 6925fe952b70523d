import{H as i,I as r}from"./chunk-MRUE4TTN.js";function s({method:n,children:o}){let e=i(n);return r("fieldset",{class:"permission",disabled:e!=="",title:e||void 0,children:o})}export{s as a};
