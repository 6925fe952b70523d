"""Benchmarks, and fault injection with real processes."""
