"""The state change for each event.

Each event type has one function, registered with `@applies` (applies.py).
"""
