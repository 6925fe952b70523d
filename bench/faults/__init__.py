"""Fault injection with real processes (docs/development/tests.md#inject-faults-into-real-processes)."""
