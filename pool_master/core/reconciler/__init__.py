"""Compares the pool state with the hosts.

It derives pending commands, and handles reports and host failures. `KINDS` (kinds.py) defines each
kind of operation. Only some measurements become events (docs/design/event-log.md#measurements).
"""
