"""Simulated clients and an operator.

The clients also run against real processes (bench/faults/world.py).
"""
