"""Resolves the alerts whose problem has ended."""
