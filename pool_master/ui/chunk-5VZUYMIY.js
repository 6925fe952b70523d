import{L as i,M as r}from"./chunk-R4IT6KWY.js";function s({method:n,children:o}){let e=i(n);return r("fieldset",{class:"permission",disabled:e!=="",title:e||void 0,children:o})}export{s as a};
