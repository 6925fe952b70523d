"""Backup, scrub, replication and failover jobs."""
