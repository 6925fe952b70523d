"""The machine's services, addresses, bridges and shared directory."""
