"""API methods for hosts and their machines, and the adoption of existing domains."""
