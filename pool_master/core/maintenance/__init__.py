"""Planned work on hosts: evacuation and failback, reboots and rolling updates.

The package also shuts down tiebreakers, and removes machines from the pool.
"""
