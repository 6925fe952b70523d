"""Recurrence rules and time zones."""
