"""Generates the lock files, and downloads Debian's nats-server.

See docs/how-to/update-dependencies.md.
"""
