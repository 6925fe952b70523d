"""Compressed archives of old log records."""
