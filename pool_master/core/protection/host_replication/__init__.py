"""Replication to another host of the pool, and failover to such a replica."""
