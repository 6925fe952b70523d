"""Backup records, schedules, scrubs and credentials.

The engine is in `vmpool/backup`.
"""
