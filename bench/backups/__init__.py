"""Benchmarks of backups and restores."""
