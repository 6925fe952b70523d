"""Converts counters to metrics, aggregates samples, and calculates the host's memory overhead."""
