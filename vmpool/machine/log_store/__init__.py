"""Replicates nats-server's store to new masters, monitors it and repairs it.

It also holds the system disk's ballast (system_disk.py).
"""
