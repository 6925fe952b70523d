"""The records of all classes, and the `Pool` (pool.py) that contains them.

The package also has savepoints, and the cache of indexes and derived results (cache.py).
"""
