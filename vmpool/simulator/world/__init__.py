"""Simulated masters and agents, and virtual time."""
