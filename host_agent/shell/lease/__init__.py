"""Lease renewal, the storage heartbeat and self-fencing.

The package also has the watchdog process that stops guests if the agent cannot, and chooses a
kernel watchdog.
"""
