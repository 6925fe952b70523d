import{va as i,wa as r}from"./chunk-HDYJIRKK.js";function s({method:n,children:o}){let e=i(n);return r("fieldset",{class:"permission",disabled:e!=="",title:e||void 0,children:o})}export{s as a};
