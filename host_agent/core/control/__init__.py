"""Decides whether a command runs, waits or is obsolete, and whether the host may run guests.

The package also decides when a condition begins and ends, and whether a migration makes progress.
"""
