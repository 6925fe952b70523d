"""Fault injection with real processes (docs/how-to/inject-faults.md)."""
