"""Runs simulations from seeds, and shrinks a failure to the faults that cause it.

It also recreates a real pool from its savepoint (incident_world.py).
"""
