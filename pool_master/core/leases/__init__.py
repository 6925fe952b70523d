"""Lease timing.

It calculates the grace period from the HA timeout, the time when a host's guests have certainly
stopped, and the time until which a leader may grant leases.
"""
