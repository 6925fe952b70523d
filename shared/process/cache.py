"""Size limits for dictionaries that serve as caches.

The insertion order of the dictionary is the eviction order. Plain assignment followed by
`evict_oldest` gives first in, first out (FIFO); `store_newest` evicts the entry that was least
recently stored. Reading an entry never changes the order. For a large cache with frequent
evictions, pass an `OrderedDict`, which finds its oldest entry in constant time.
"""


def store_newest[K, V](cache: dict[K, V], key: K, value: V, *, size_max: int) -> None:
    """Store a value as the newest entry, even if the key exists, and enforce the size limit."""
    cache.pop(key, None)
    cache[key] = value
    evict_oldest(cache, size_max)


def evict_oldest[K, V](cache: dict[K, V], size_max: int) -> list[K]:
    """Remove the oldest entries until at most `size_max` remain, and return their keys."""
    evicted = []
    while len(cache) > size_max:
        oldest = next(iter(cache))
        del cache[oldest]
        evicted.append(oldest)
    return evicted
