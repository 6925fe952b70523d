"""Restore of a whole VM or of all VMs, and boot tests."""
