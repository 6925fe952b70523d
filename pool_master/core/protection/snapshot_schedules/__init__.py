"""Scheduled snapshots (VMSS)."""
