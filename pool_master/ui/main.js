import"./chunk-YYUGS6X4.js";
