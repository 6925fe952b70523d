"""`vmpool up`, which starts all services of a pool on one machine (pool.py)."""
