"""Measures the limits in docs/reference/limits.md with a realistic pool."""
