"""Replication to a recovery site, failover, test failover and switchover."""
