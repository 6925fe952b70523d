import{a}from"./chunk-J7HO6GLK.js";import"./chunk-6TNV7RQN.js";import"./chunk-PPR5TH4E.js";export{a as HostTable};
