"""The records of backups and replication."""
