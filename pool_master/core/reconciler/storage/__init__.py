"""Compares SRs and disks with the hosts' reports, and drives the sagas of storage operations."""
