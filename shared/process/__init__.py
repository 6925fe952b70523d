"""Configuration, logging, child processes, threads, atomic writes and terminal text.

It also provides periodic jobs (periodic_jobs.py) and their status, exponential backoff (backoff.py)
and bounded caches (cache.py).
"""
