"""`vmpool pool`, which covers membership, updates and backups of the pool state."""
