import{G as i,H as r}from"./chunk-TL7ATMED.js";function s({method:n,children:o}){let e=i(n);return r("fieldset",{class:"permission",disabled:e!=="",title:e||void 0,children:o})}export{s as a};
