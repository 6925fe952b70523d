import{N as i,O as r}from"./chunk-5IITFJ4B.js";function s({method:n,children:o}){let e=i(n);return r("fieldset",{class:"permission",disabled:e!=="",title:e||void 0,children:o})}export{s as a};
