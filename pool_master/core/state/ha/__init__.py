"""The records of restarts, downtimes and the daily forecast."""
