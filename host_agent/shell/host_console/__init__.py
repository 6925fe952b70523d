"""The host's own console, where a pool-admin can log in."""
