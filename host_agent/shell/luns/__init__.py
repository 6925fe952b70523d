"""Shared LUNs: their iSCSI sessions, multipath devices and persistent reservations."""
