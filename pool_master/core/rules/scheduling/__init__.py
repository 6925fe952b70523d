"""Affinity, start order, reservations and the scheduler.

The scheduler (scheduler.py) is the only code that selects hosts for VMs.
"""
