"""High availability: its settings, failover planning and the daily forecast.

The package also selects the guests that a host must stop when it self-fences.
"""
