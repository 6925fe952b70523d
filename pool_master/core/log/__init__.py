"""All event types, their encoding, the hash chain, and the upcasting of old event versions."""
