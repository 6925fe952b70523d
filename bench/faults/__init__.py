"""Fault injection with real processes (docs/reference/faults.md)."""
