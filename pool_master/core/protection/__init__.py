"""Data protection, and the status of each VM's replicas and backups."""
