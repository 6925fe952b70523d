"""`vmpool site`, for replication to another pool."""
