"""Writes, follows, replicates, verifies and restores the event log."""
