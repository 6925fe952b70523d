"""Benchmarks and screenshots of the web UI."""
