"""`vmpool backup`, for manual and scheduled VM backups."""
