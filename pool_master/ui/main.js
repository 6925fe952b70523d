import"./chunk-PGVL6SUT.js";
